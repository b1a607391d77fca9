"""Runs that earlier versions have stored, and that every later version must continue."""
