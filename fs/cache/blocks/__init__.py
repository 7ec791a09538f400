"""Parts of the fetcher: partly cached files, and the download of their blocks."""
