"""The contributor, who submits data to a campaign and is paid for the items that validators accept.

Start at `workflow.submit`, and then read `submit.Submitter`. Of the other roles, it imports only `participant`.
"""
