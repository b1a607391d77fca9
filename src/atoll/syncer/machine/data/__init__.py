"""The run's data: which sources it has, and which learner reads which part of them."""
