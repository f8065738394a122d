"""The parts that sending and receiving share: errors, the walker, union members, and the fields of models."""
