"""Fake partner APIs: a mail service, and a warehouse that fails the first request for each parcel."""

from fastapi import FastAPI, HTTPException

api = FastAPI()
done: dict[str, list[int]] = {"mails": [], "parcels": []}
refused: set[int] = set()


@api.post("/mails")
async def mail(receipt: dict[str, int | str]) -> None:
    done["mails"].append(int(receipt["order"]))


@api.put("/parcels/{order}")
async def parcel(order: int) -> None:
    if order not in refused:
        refused.add(order)
        raise HTTPException(503)
    if order not in done["parcels"]:
        done["parcels"].append(order)


@api.get("/done")
async def list_done() -> dict[str, list[int]]:
    return done
