"""The JSON Schemas in an OpenAPI document."""
