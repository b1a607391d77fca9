"""How PyTorch and DeepSpeed divide a model among ranks, in the terms of learner/ranks/."""
