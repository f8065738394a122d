"""Seeded bursts of one-way calls in virtual time, compared by lost calls and by duration."""
