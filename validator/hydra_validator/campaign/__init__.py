"""Judging data campaigns: fetching submissions, computing results and explaining scores."""
