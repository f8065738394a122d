"""REST routes: their decorators, the placement of their parameters, and the router that matches requests."""
