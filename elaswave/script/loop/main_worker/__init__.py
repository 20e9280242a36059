"""What only the main worker does, and how its successor takes over. Begin with `main_tasks`."""
