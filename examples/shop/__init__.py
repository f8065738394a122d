"""An online shop built from three services behind a web application, with authentication and telemetry.

Run `python -m examples.shop` for a guided tour. Read `contract` first, then `catalog`, `cart` and `payment`.
"""
