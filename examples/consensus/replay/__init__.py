"""Run text scenarios on the Raft core and generate an HTML page that replays them step by step."""
