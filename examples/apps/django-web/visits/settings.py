import dj_database_url

ALLOWED_HOSTS = ["*"]
DATABASES = {"default": dj_database_url.config()}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["visits"]
ROOT_URLCONF = "visits.urls"
