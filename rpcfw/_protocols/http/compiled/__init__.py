"""The Python half of the compiled core's HTTP/1.1 front end (`http_requests.h`)."""
