"""The settings of Django."""

ALLOWED_HOSTS = ["127.0.0.1"]
MIDDLEWARE = []
ROOT_URLCONF = "web"
SECRET_KEY = "only for this test"
