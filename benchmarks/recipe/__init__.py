"""The model, data and optimizers of the trials behind docs/reference/quality.md."""
