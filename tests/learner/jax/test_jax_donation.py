"""JAX's arrays are updated in place if the script donates them."""


def test_updates__reuse_the_memory_of_donated_arrays(start_python) -> None:
    process = start_python(__file__.replace("test_jax_donation", "jax_donation"))
    output = process.communicate(timeout=120)[0]
    assert process.returncode == 0, output
