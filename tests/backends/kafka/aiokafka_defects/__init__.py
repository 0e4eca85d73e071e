"""Each test shows a defect or a gap of plain aiokafka, and its docstring names the workaround in `reliamq_kafka.wire`.

If a test fails after an upgrade of aiokafka, check whether the workaround can be removed together with the test.
"""
