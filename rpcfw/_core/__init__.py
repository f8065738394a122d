"""The building blocks that the client, the server and all protocols share."""
