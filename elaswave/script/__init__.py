"""What belongs to the user's script: its kept objects, its data, its variables, and the replay of its steps."""
