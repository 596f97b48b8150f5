"""A launcher backend that starts orch's agents over ssh."""
