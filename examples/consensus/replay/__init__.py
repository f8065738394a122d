"""Plays text scenarios on Raft's core, and writes a page that replays them step by step."""
