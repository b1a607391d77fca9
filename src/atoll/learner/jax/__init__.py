"""The JAX backend: `atoll.jax.join`."""
