"""Share of the paid time that trains, over years of failures."""
