from django.http import HttpResponse
from django.urls import path

from .models import Visit


def index(request):
    Visit.objects.create()
    return HttpResponse(f"Hello from django-web: visit {Visit.objects.count()}\n")


urlpatterns = [path("", index)]
