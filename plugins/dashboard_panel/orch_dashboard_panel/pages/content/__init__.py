"""Functions that compute the pages' HTML and chart data from a `JobView`, without Panel or a browser."""
