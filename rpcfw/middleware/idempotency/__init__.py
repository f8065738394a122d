"""Deduplication of retried calls: client-side idempotency keys, the server-side cache, and its store.

Based on Birrell and Nelson, "Implementing Remote Procedure Calls" (1984), section 3, and RIFL (Lee et al., SOSP 2015).
"""
