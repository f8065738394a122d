"""A chat server whose rooms and members are remote references."""
