from django.db import transaction
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_http_methods, require_POST

from shop import tasks
from shop.models import Order
from streambus_client.errors import ClientError


@require_http_methods(["GET", "PUT"])
def order(request, number):
    """The order and its task are committed together, even while the brokers are down."""
    if request.method == "PUT":
        with transaction.atomic():
            _, created = Order.objects.get_or_create(pk=number)
            if created:
                tasks.charge.enqueue(number)
    return JsonResponse(get_object_or_404(Order.objects.values(), pk=number))


@require_POST
def receipt(_request, number):
    """This view changes no row, so it sends its task directly, and reports a failure."""
    get_object_or_404(Order, pk=number)
    try:
        tasks.send_receipt.enqueue(number)
    except ClientError:
        return JsonResponse({"detail": "try again later"}, status=503)
    return JsonResponse({}, status=202)


urlpatterns = [path("orders/<int:number>", order), path("orders/<int:number>/receipt", receipt)]
