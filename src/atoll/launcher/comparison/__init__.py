"""`atoll compare`: trains a recipe alone and on several sites of this machine, and reports the difference."""
