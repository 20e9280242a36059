"""What follows a change of members: `reports`, then `origin`, `restore` and `remaining_work`."""
