"""An HTML page that shows the recorded calls between the shop's servers in each scheme."""
