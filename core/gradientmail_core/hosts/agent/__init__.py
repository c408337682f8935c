"""The program on a host. It is portable; see :mod:`gradientmail_core.ssh`.

It keeps these in its folder, which belongs to one project and one host name::

    files/         the project and what was included, each below its path on the user's computer
    packages/      this library, and other packages that no index has
    environment/   the other packages; with ``--python``, those that this library needs are in ``extra/``
    bin/           ``python``, which starts that environment's
    node-N.log     the output of each node
"""
