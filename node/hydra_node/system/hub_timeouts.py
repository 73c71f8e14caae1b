"""Keep the timeouts of the Hugging Face Hub's client within what the operating system can wait for."""

MAX_SECONDS = 86_400


def limit_hub_timeouts() -> None:
    """Lower the values of HF_HUB_ETAG_TIMEOUT and HF_HUB_DOWNLOAD_TIMEOUT to a day. Call this before a download.

    People behind a slow proxy set a huge value to mean "no limit". httpcore2 2.19 passes it to epoll, which takes at
    most 24 days, and so every request fails.
    """
    from huggingface_hub import constants

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, MAX_SECONDS)
    constants.HF_HUB_DOWNLOAD_TIMEOUT = min(constants.HF_HUB_DOWNLOAD_TIMEOUT, MAX_SECONDS)
