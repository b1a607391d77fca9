"""Runs in the processes of `start_python`, and spares their imports of large libraries most garbage collections."""

import gc

gc.set_threshold(50_000)
