"""The link with which `timeball ui` starts a browser."""

from timeball.client.cli.ui_proxy import Ticket


def test_ticket_is_valid_once():
    ticket = Ticket()
    assert [ticket.redeem(), ticket.redeem()] == [True, False]
