"""The shop's order, stock and account services, implemented in each scheme."""
