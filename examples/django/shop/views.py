"""Views that place an order and show an account's total charges."""

from django.db import transaction
from django.forms import modelform_factory
from django.http import HttpRequest, JsonResponse
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from reliamq.django import outbox
from shop.models import Account, Order
from shop.topics import OrderPlaced, orders

OrderForm = modelform_factory(Order, fields=["account", "amount"])


@csrf_exempt  # API clients call this without a browser session
@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    with transaction.atomic():  # the order and its message are both stored, or neither
        order = form.save()
        outbox.add(orders, OrderPlaced(order=order.pk, account=order.account, amount=order.amount))
    return JsonResponse({"order": order.pk}, status=201)


def show_account(request: HttpRequest, name: str) -> JsonResponse:
    account = Account.objects.filter(name=name).first() or Account(name=name)
    return JsonResponse({"charged": account.charged})
