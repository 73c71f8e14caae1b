"""`make rehearsal`: a group of friends follows a guide to a network while their machines fail. Start at `story`."""
