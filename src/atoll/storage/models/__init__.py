"""Model files in the safetensors format: the initial model, the final model and exports."""
