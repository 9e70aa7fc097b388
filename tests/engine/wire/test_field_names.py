"""msgspec copies between a value and its form by name, and silently skips a name that only one of them has."""

from __future__ import annotations

import dataclasses

import pytest

from rdzv_engine.machine.state import record, register, report, rules
from rdzv_engine.wire import codec, forms

VALUE_BY_FORM = {
    forms._Rules: rules.Rules,
    forms._Address: register.Bootstrap,
    forms._Closed: register.Closed,
    forms._Notice: report.Notice,
    forms._Failure: register.Failure,
    forms._Drain: register.Drain,
    forms._Swap: register.Swap,
    forms._Ledger: register.Ledger,
    forms.RegisterForm: register.Register,
    forms._Claim: record.Claim,
    forms.RecordForm: record.Record,
    forms._Place: report.Place,
    forms._Stall: report.Stall,
    forms._Position: report.Position,
    forms._Standstill: report.Standstill,
    forms.ReportForm: report.Report,
    forms.PageForm: register.Page,
}

ENCODED_BY_HAND = {
    forms.RegisterForm: {"v", "reason_kind"},
    forms.RecordForm: {"v", "format_minor", "can_use_tls", "has_slow_keep_alives", "report", "hostname"},
    forms.ReportForm: {"kind"},
    forms.PageForm: {"v"},
}


@pytest.mark.parametrize("form", forms.Form.__subclasses__(), ids=lambda form: form.__name__)
def test_a_form_has_the_fields_of_its_value(form):
    value_fields = {field.name for field in dataclasses.fields(VALUE_BY_FORM[form])}
    assert value_fields ^ set(form.__struct_fields__) == ENCODED_BY_HAND.get(form, set())


def test_encode_rejects_a_field_that_the_form_lacks():
    with pytest.raises(TypeError, match="ReportForm has no field evidnece"):
        codec.encode(report.NO_REPORT, forms.ReportForm, forms.MAX_RECORD, "report", evidnece=0)
