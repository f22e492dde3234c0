from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import charge


@require_POST
@transaction.atomic
def buy(request: HttpRequest, number: int, article: str) -> JsonResponse:
    _, is_new = Order.objects.get_or_create(number=number, defaults={"article": article})
    if is_new:  # a customer who clicks twice pays once
        payment = charge.enqueue(number)  # it starts after the commit
        Order.objects.filter(number=number).update(task_id=payment.id)
    return JsonResponse({"order": number}, status=202)


def show(request: HttpRequest, number: int) -> JsonResponse:
    order = get_object_or_404(Order, number=number)
    status = charge.get_result(order.task_id).status if order.paid is None and order.task_id else None
    return JsonResponse({"paid": order.paid, "payment": status})


urlpatterns = [path("orders/<int:number>/<article>", buy), path("orders/<int:number>", show)]
