"""Marks that several test files share."""

import importlib.util

import pytest

needs_deepspeed = pytest.mark.skipif(importlib.util.find_spec("deepspeed") is None, reason="needs atoll[slow]")
