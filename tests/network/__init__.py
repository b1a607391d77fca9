"""Routes, tunnels and connection pools."""
