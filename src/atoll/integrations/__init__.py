"""One folder for each training program. They are built on `atoll.plugin`, and never import each other."""
