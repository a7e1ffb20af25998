"""Sends the same random commands to Redis and to ringkv, and compares replies and data."""
