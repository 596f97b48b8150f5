"""The part of an agent that runs the processes of a generation. It never imports torch."""
