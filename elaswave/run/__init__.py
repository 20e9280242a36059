"""A run's folder, and the events that its processes write there. `reports` turns them into displays and reports."""
