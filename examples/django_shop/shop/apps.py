from django.apps import AppConfig

from shop import tracing


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):  # runs in the web server and in each of the worker's processes
        tracing.set_up()
