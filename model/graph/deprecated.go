// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package graph

// PerStep reports whether the input of this name changes with every step in every model.
//
// Deprecated: A model may have more such inputs. Use [StepLayout] or [Value.PerStep].
func PerStep(name string) bool { return Value{Name: name}.isPerStep() }

// InputLayout returns the layout of all inputs of a request.
//
// Deprecated: Use [StepLayout] and [ConditioningLayout], which describe the data that clients send.
func InputLayout(p *Program) Layout { return layout(p.Inputs) }
