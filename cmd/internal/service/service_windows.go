// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package service

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/windows"
	"golang.org/x/sys/windows/svc"
	"golang.org/x/sys/windows/svc/mgr"
)

// Restart, Stop and Logs are the shell commands that control the service.
const (
	Restart = "Restart-Service " + Name
	Stop    = "Stop-Service " + Name
	Logs    = `Get-Content -Tail 50 $env:ProgramData\distorch\state\` + logName
)

const (
	logName = "distorch.log"
	maxLog  = 16 << 20
	// account is the service's own: Windows makes it with the service. It may read
	// what it was given, and write its data directory alone.
	account = `NT SERVICE\` + Name

	administrators = "*S-1-5-32-544"
	system         = "*S-1-5-18"

	stopTime  = time.Minute
	lookEvery = 200 * time.Millisecond
)

// Text is what Install tells Windows.
func Text(s Spec) string {
	return fmt.Sprintf("service %s, account %s, starts with the system:\n%s\n", Name, account, windows.ComposeCommandLine(append([]string{s.Program}, s.Args...)))
}

// Install makes the service, lets its account read what it needs, and starts or
// restarts it.
func Install(ctx context.Context, s Spec) (started bool, err error) {
	m, err := mgr.Connect()
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, m.Disconnect()) }()
	cfg := mgr.Config{
		StartType: mgr.StartAutomatic, ErrorControl: mgr.ErrorNormal, DisplayName: Name,
		Description: "One ComfyUI model across several machines", ServiceStartName: account,
	}
	sv, err := m.OpenService(Name)
	if err == nil {
		if err = stop(ctx, sv); err == nil {
			cfg.ServiceType, cfg.BinaryPathName = windows.SERVICE_WIN32_OWN_PROCESS, windows.ComposeCommandLine(append([]string{s.Program}, s.Args...))
			err = sv.UpdateConfig(cfg)
		}
	} else {
		sv, err = m.CreateService(Name, s.Program, cfg, s.Args...)
	}
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, sv.Close()) }()
	again := []mgr.RecoveryAction{{Type: mgr.ServiceRestart, Delay: 5 * time.Second}}
	if err := errors.Join(sv.SetRecoveryActions(again, 60), sv.SetRecoveryActionsOnNonCrashFailures(true), grant(ctx, s)); err != nil {
		return false, err
	}
	return true, sv.Start()
}

// grant lets the service's account write its data directory, and read the rest. Administrators and the
// installing user can also use that directory, so that the user's commands need no elevated terminal.
func grant(ctx context.Context, s Spec) error {
	user, err := windows.GetCurrentProcessToken().GetTokenUser()
	if err != nil {
		return fmt.Errorf("identify the installing user: %w", err)
	}
	full := ":(OI)(CI)F"
	for _, dir := range []string{s.State, filepath.Dir(logPath())} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			return err
		}
		if err := icacls(ctx, dir, "/inheritance:r", "/grant:r", account+full, administrators+full, system+full, "*"+user.User.Sid.String()+full); err != nil {
			return err
		}
	}
	for _, dir := range s.Writes {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	for _, g := range grants(s) {
		// A disk without access rights, such as exFAT, and a system folder refuse the change but are readable.
		if err := icacls(ctx, g.path, "/grant", account+":"+g.rights); err != nil {
			//nolint:sloglint // Install runs in a terminal, and the default logger writes to its standard error
			slog.Warn("cannot grant the service access; it may not be able to use this path", "path", g.path, "error", err)
		}
	}
	return nil
}

func icacls(ctx context.Context, args ...string) error {
	out, err := exec.CommandContext(ctx, "icacls", args...).CombinedOutput()
	if err != nil {
		return fmt.Errorf("icacls %s: %w: %s", strings.Join(args, " "), err, bytes.TrimSpace(out))
	}
	return nil
}

func stop(ctx context.Context, sv *mgr.Service) error {
	ctx, cancel := context.WithTimeout(ctx, stopTime)
	defer cancel()
	status, err := sv.Control(svc.Stop)
	if errors.Is(err, windows.ERROR_SERVICE_NOT_ACTIVE) {
		return nil
	}
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	for err == nil && status.State != svc.Stopped {
		select {
		case <-tick.C:
			status, err = sv.Query()
		case <-ctx.Done():
			return fmt.Errorf("the service did not stop: %w", context.Cause(ctx))
		}
	}
	return err
}

// Uninstall stops the service and removes it; ErrAbsent if there is none.
func Uninstall(ctx context.Context) (err error) {
	m, err := mgr.Connect()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, m.Disconnect()) }()
	sv, err := m.OpenService(Name)
	if errors.Is(err, windows.ERROR_SERVICE_DOES_NOT_EXIST) {
		return ErrAbsent
	}
	if err != nil {
		return err
	}
	return errors.Join(stop(ctx, sv), sv.Delete(), sv.Close())
}

// Query asks the Windows service manager. It needs no administrator rights.
func Query(context.Context) (State, error) {
	h, err := windows.OpenSCManager(nil, nil, windows.SC_MANAGER_CONNECT)
	if err != nil {
		return State{}, err
	}
	m := &mgr.Mgr{Handle: h}
	name, err := windows.UTF16PtrFromString(Name)
	if err != nil {
		return State{}, errors.Join(err, m.Disconnect())
	}
	handle, err := windows.OpenService(h, name, windows.SERVICE_QUERY_STATUS|windows.SERVICE_QUERY_CONFIG)
	if errors.Is(err, windows.ERROR_SERVICE_DOES_NOT_EXIST) {
		return State{}, m.Disconnect()
	}
	if err != nil {
		return State{}, errors.Join(err, m.Disconnect())
	}
	sv := &mgr.Service{Name: Name, Handle: handle}
	status, err := sv.Query()
	cfg, cerr := sv.Config()
	words := map[svc.State]string{
		svc.Stopped: "stopped", svc.StartPending: "starting", svc.StopPending: "stopping", svc.Running: "running", svc.Paused: "paused",
	}
	return State{
		Installed: true, Running: status.State == svc.Running, Boot: cfg.StartType == mgr.StartAutomatic, Detail: words[status.State],
	}, errors.Join(err, cerr, sv.Close(), m.Disconnect())
}

// Tail returns the last lines of the service's log.
func Tail(context.Context) string {
	raw, err := os.ReadFile(logPath())
	if err != nil {
		return ""
	}
	lines := strings.Split(strings.TrimSpace(string(raw)), "\n")
	return strings.Join(lines[max(0, len(lines)-10):], "\n")
}

func logPath() string {
	return filepath.Join(os.Getenv("ProgramData"), Name, "state", logName)
}

// Run runs a process that Windows has started as a service, with a log file for
// its output. ctx ends when Windows asks the service to stop. ok is false for any other process.
func Run(run func(ctx context.Context, log io.Writer) int) (code int, ok bool) {
	if is, err := svc.IsWindowsService(); err != nil || !is {
		return 0, false
	}
	if info, err := os.Stat(logPath()); err == nil && info.Size() > maxLog {
		_ = os.Rename(logPath(), logPath()+".old") // it grows further otherwise
	}
	log, err := os.OpenFile(logPath(), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return 1, true
	}
	defer log.Close()
	h := &handler{run: run, log: log}
	if err := svc.Run(Name, h); err != nil {
		fmt.Fprintln(log, err)
		return 1, true
	}
	return h.code, true
}

type handler struct {
	run  func(context.Context, io.Writer) int
	log  io.Writer
	code int
}

// Execute ends the process in order when Windows asks for it.
func (h *handler) Execute(_ []string, asked <-chan svc.ChangeRequest, status chan<- svc.Status) (bool, uint32) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	done := make(chan int, 1)
	go func() { done <- h.run(ctx, h.log) }()
	status <- svc.Status{State: svc.Running, Accepts: svc.AcceptStop | svc.AcceptShutdown | svc.AcceptPreShutdown}
	for {
		select {
		case h.code = <-done:
			if ctx.Err() != nil { // Windows has asked for the end
				return false, 0
			}
			return h.code != 0, uint32(h.code)
		case r := <-asked:
			switch r.Cmd {
			case svc.Interrogate:
				status <- r.CurrentStatus
			case svc.Stop, svc.PreShutdown, svc.Shutdown:
				status <- svc.Status{State: svc.StopPending, WaitHint: uint32(stopTime / time.Millisecond)}
				cancel()
			}
		}
	}
}
