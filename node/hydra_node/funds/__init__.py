"""A wallet's tokens.

`account` shows, stakes, sends and claims them, and `locked` gets them back for somebody who leaves. The functions take
a `Session`, which holds the user's settings, wallet and chain connection. Most are what one method of `Client` calls.
"""
