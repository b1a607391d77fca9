"""A run at real size, with real shapes but without their values: python -m benchmarks.speed.rehearsal"""
