"""The search for a script's variables, and the saving, undoing and sending of their changes."""
