"""What the trainers of TRL need beyond the elastic Trainer."""
