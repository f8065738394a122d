"""Fault schedules: generating, injecting and shrinking them."""
