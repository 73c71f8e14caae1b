"""The contributor, who submits data to a campaign and is paid for the items that validators accept.

It may import `protocol` and the layers below, but no other role. Start at `submit.Submitter.contribute`.
"""
