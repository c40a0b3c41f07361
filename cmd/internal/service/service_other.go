// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux && !darwin && !windows

package service

import (
	"context"
	"errors"
)

// Restart, Stop and Logs are the shell commands that control the service.
const (
	Restart = ""
	Stop    = ""
	Logs    = ""
)

var errNone = errors.New("distorch cannot install a service on this system; configure its init system to run `distorch up` or `distorch agent`")

// Text returns the service definition that Install writes.
func Text(Spec) string { return "" }

// Install is refused.
func Install(context.Context, Spec) (bool, error) { return false, errNone }

// Uninstall is refused.
func Uninstall(context.Context) error { return errNone }

// Query is refused.
func Query(context.Context) (State, error) { return State{}, errNone }

// Tail returns no lines.
func Tail(context.Context) string { return "" }
