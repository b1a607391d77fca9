"""Compiles Megatron's helpers for data sets, which its wheel has only for Python 3.12."""

import subprocess
import sysconfig
from pathlib import Path

import pybind11

folder = Path(pybind11.__file__).parent.parent / "megatron/core/datasets"
includes = [f"-I{each}" for each in (pybind11.get_include(), sysconfig.get_path("include"))]
library = folder / f"helpers_cpp{sysconfig.get_config_var('EXT_SUFFIX')}"
subprocess.run(
    ["g++", "-O1", "-shared", "-std=c++17", "-fPIC", *includes, folder / "helpers.cpp", "-o", library], check=True
)
