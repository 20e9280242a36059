"""A run's folder and its events, and what people see of them."""
