"""Services for any rank: event recording, error files, stack dumps and the faults that drills inject."""
