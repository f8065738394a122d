"""A bank's services and coordinators, which listen on free ports."""
