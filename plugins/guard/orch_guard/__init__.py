"""The default guard of orch: it stops, skips or reports steps that are not finite, and spikes."""
