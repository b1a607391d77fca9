"""Simulates goodput, the share of paid chip time spent training, over years of failures."""
