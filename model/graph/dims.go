// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// ErrTooLarge matches every error about a request that exceeds a bound of the model, or of the workload
// that a deployment was placed for.
var ErrTooLarge = errors.New("request too large")

// DimError reports a dimension that is missing or out of bounds.
type DimError struct {
	Dim      string
	Got      int64
	Min, Max int64
	Missing  bool
	Workload bool // the bound is the workload's, not the model's
}

func (e *DimError) Error() string {
	switch {
	case e.Missing:
		return fmt.Sprintf("dimension %s is missing, must be %d to %d", e.Dim, e.Min, e.Max)
	case e.Workload:
		return fmt.Sprintf("%s %d is more than the %d that this deployment is placed for; deploy it again with a larger workload", e.Dim, e.Got, e.Max)
	}
	return fmt.Sprintf("dimension %s is %d, must be %d to %d", e.Dim, e.Got, e.Min, e.Max)
}

// Is reports a value above its bound as ErrTooLarge.
func (e *DimError) Is(target error) bool {
	return target == ErrTooLarge && !e.Missing && e.Got > e.Max
}

func sortedNames[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// Resolve returns the values of all dimensions, including derived ones. A missing free dimension is 0 if
// its bounds allow that. It returns a *DimError for any other missing dimension and for one that is out of
// bounds, and a plain error for an unknown one.
func (m *Model) Resolve(free Dims) (Dims, error) {
	dims := make(Dims, len(m.Dims))
	taken := 0
	for _, d := range m.Dims {
		if d.Derived != nil {
			v, err := d.Derived.Eval(dims)
			if err != nil {
				return nil, fmt.Errorf("dimension %q: %w", d.Name, err)
			}
			dims[d.Name] = v
			if given, ok := free[d.Name]; ok {
				if given != v {
					return nil, &DimError{Dim: d.Name, Got: given, Min: v, Max: v}
				}
				taken++
			}
			continue
		}
		v, ok := free[d.Name]
		if !ok && d.Min > 0 {
			return nil, &DimError{Dim: d.Name, Min: d.Min, Max: d.Max, Missing: true}
		}
		if v < d.Min || v > d.Max {
			return nil, &DimError{Dim: d.Name, Got: v, Min: d.Min, Max: d.Max}
		}
		if ok {
			taken++
		}
		dims[d.Name] = v
	}
	if taken != len(free) {
		for _, name := range sortedNames(free) {
			if _, ok := dims[name]; !ok {
				return nil, fmt.Errorf("%s has no dimension %s", m.Arch, quote(name))
			}
		}
	}
	return dims, nil
}

// Request converts the parameters of a workload or request into free dimensions. The keys of words are the
// names that users know. For FLUX they include width and height in pixels, text_tokens and batch. A
// missing parameter takes its default (Dim.Default), or else 0 if that is in bounds. Other missing
// parameters and unknown ones are errors.
func (m *Model) Request(words map[string]int64) (Dims, error) {
	dims := Dims{}
	known := map[string]bool{}
	for _, d := range m.Dims {
		if d.Derived != nil {
			continue
		}
		if d.Request != "" {
			known[d.Request] = true
		} else if !d.isPast() {
			return nil, fmt.Errorf("%s: dimension %s cannot be requested", m.Arch, d.Name)
		}
		v, ok := words[d.Request]
		if d.isPast() || !ok && d.Default != nil {
			n, err := d.Default.Eval(dims)
			if err != nil {
				return nil, fmt.Errorf("%s: %s: %w", m.Arch, d.Request, err)
			}
			dims[d.Name] = min(max(n, d.Min), d.Max)
			continue
		}
		if !ok && d.Min > 0 {
			return nil, fmt.Errorf("%s needs %s", m.Arch, d.Request)
		}
		if v < min(d.Min, 1) || v > MaxExtent {
			return nil, &DimError{Dim: d.Request, Got: v, Min: d.minRequest(), Max: satMul(d.Max, d.Unit)}
		}
		n := (v + d.Unit - 1) / d.Unit
		if n < d.Min || n > d.Max {
			return nil, &DimError{Dim: d.Request, Got: v, Min: d.minRequest(), Max: satMul(d.Max, d.Unit)}
		}
		dims[d.Name] = n
	}
	for _, w := range sortedNames(words) {
		if !known[w] {
			return nil, fmt.Errorf("%s does not know %s; it takes %s", m.Arch, quote(w), strings.Join(sortedNames(known), ", "))
		}
	}
	return dims, nil
}

// minRequest returns the smallest value of the request parameter, for error messages. A partial unit
// rounds up: for example, one frame fills a latent cell of four frames.
func (d Dim) minRequest() int64 {
	if d.Min <= 1 {
		return d.Min
	}
	return satMul(d.Min, d.Unit)
}

func satMul(a, b int64) int64 {
	if b != 0 && a > MaxExtent/b {
		return MaxExtent
	}
	return a * b
}

// Within checks that no free dimension of a request, except a Choice, exceeds the workload's. Its error is
// a *DimError that matches ErrTooLarge.
func (m *Model) Within(request, workload Dims) error {
	for _, d := range m.Dims {
		if d.Derived == nil && !d.Choice && request[d.Name] > workload[d.Name] {
			e := &DimError{Dim: d.Name, Got: request[d.Name], Max: workload[d.Name], Workload: true}
			if d.Request != "" {
				e.Dim, e.Got, e.Max = d.Request, satMul(e.Got, d.Unit), satMul(e.Max, d.Unit)
			}
			return e
		}
	}
	return nil
}
