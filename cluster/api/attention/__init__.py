"""What needs an operator's attention, for the web UI and `timeball top`."""
