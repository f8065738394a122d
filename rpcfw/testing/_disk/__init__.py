"""Simulated disks, which can lose unsynced writes in a crash."""
