"""Passes a function's annotations on to its wrapper.

Since Python 3.14, an annotation is evaluated on first use, so it can name a class that is defined later.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any, get_args

if sys.version_info >= (3, 14):
    from annotationlib import Format, ForwardRef, get_annotations

    def signature_of(function: Callable[..., Any]) -> inspect.Signature:
        """An annotation that cannot be evaluated yet stays a string, as if its author had quoted it.

        FastAPI resolves a string when it adds the route, but not a `ForwardRef`. The other annotations
        keep their values, because a string cannot refer to a local variable.
        """
        try:
            return inspect.signature(function)
        except Exception:
            signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        try:
            quoted = inspect.signature(function, annotation_format=Format.STRING)
        except Exception:
            # Python cannot turn some expressions back into text, such as a call with `**options`.
            return signature
        if _is_unresolved(signature.return_annotation):
            signature = signature.replace(return_annotation=quoted.return_annotation)
        parameters = [
            quoted.parameters[name] if _is_unresolved(parameter.annotation) else parameter
            for name, parameter in signature.parameters.items()
        ]
        return signature.replace(parameters=parameters)

    def hide_annotation(wrapper: Any, function: Callable[..., Any], name: str) -> None:
        wrapper.__annotate__ = lambda format: _without(get_annotations(function, format=format), name)

    def _is_unresolved(annotation: object) -> bool:
        return isinstance(annotation, ForwardRef) or any(map(_is_unresolved, get_args(annotation)))

else:

    def signature_of(function: Callable[..., Any]) -> inspect.Signature:
        return inspect.signature(function)

    def hide_annotation(wrapper: Any, function: Callable[..., Any], name: str) -> None:
        wrapper.__annotations__ = _without(wrapper.__annotations__, name)


def _without(annotations: dict[str, Any], hidden: str) -> dict[str, Any]:
    return {name: annotation for name, annotation in annotations.items() if name != hidden}
