// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/testscript"

	"github.com/distorch/distorch/model/families/foreigntest"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/transport/identity"
)

func TestMain(m *testing.M) {
	testscript.Main(m, map[string]func(){"distorch": main})
}

type fakeKey struct{}

// TestScripts runs the commands as a shell would, against a coordinator of this
// process. In the scripts,
//
//	exits CODE ARGS...   runs distorch and checks its exit code
//	assignment FILE      compares the assignment in the JSON on stdout, "DEVICE FIRST BLOCKS" a line
//	forwarding           waits until a forward of the deployment "slow" has begun
//	overwrite FILE N S   writes the string S at the offset N
//	runs BEGUN OPEN      checks how many runs were begun and how many are not ended
func TestScripts(t *testing.T) {
	t.Parallel()
	demo, err := filepath.Abs(filepath.Join("..", "..", "demo"))
	if err != nil {
		t.Fatal(err)
	}
	bad, err := filepath.Abs(filepath.Join("..", "..", "model", "arch", "testdata", "bad", "model"))
	if err != nil {
		t.Fatal(err)
	}
	gguf, err := filepath.Abs(filepath.Join("..", "..", "model", "gguf", "testdata", "bad", "gguf"))
	if err != nil {
		t.Fatal(err)
	}
	foreign := t.TempDir()
	if err := foreigntest.Write(foreign); err != nil {
		t.Fatal(err)
	}
	testscript.Run(t, testscript.Params{
		Dir: filepath.Join("testdata", "script"),
		Setup: func(e *testscript.Env) error {
			ctx, cancel := context.WithCancel(context.Background())
			f, done, err := startFake(ctx, filepath.Join(e.WorkDir, ".fake"))
			if err != nil {
				cancel()
				return err
			}
			e.Defer(func() { cancel(); <-done })
			e.Values[fakeKey{}] = f
			other := filepath.Join(e.WorkDir, ".other")
			if err := otherCluster(other, identity.SlotOperator, identity.Subject{Role: identity.RoleOperator, Name: "operator"}); err != nil {
				return err
			}
			node := filepath.Join(e.WorkDir, ".node")
			if err := otherCluster(node, identity.SlotNode, identity.Subject{Role: identity.RoleAgent, Name: "bert"}); err != nil {
				return err
			}
			if err := writeToken(node, filepath.Join(e.WorkDir, "join.txt")); err != nil {
				return err
			}
			e.Vars = append(e.Vars, "OTHER="+other, "NODE="+node, "DISTORCH_DATA_DIR="+f.dataDir, "DISTORCH_CLIENT_COORDINATOR="+f.address, "DEMO="+demo, "BAD="+bad, "GGUF="+gguf, "FOREIGN="+foreign)
			e.Vars = append(e.Vars, "GOGC=400") // hundreds of short processes would mostly collect garbage
			e.Vars = append(e.Vars, errorPatterns()...)
			return writeConditioning(e.WorkDir)
		},
		Cmds: map[string]func(ts *testscript.TestScript, neg bool, args []string){
			"exits":      exits,
			"assignment": assignment,
			"forwarding": forwarding,
			"overwrite":  overwrite,
			"runs":       checkRuns,
		},
	})
}

// otherCluster makes an identity of a cluster that has nothing to do with the
// fake one.
func otherCluster(dir string, slot identity.Slot, who identity.Subject) error {
	d, err := identity.OpenDir(dir)
	if err != nil {
		return err
	}
	ca, err := d.InitCluster(time.Now())
	if err != nil {
		return err
	}
	_, err = d.Ensure(ca, slot, who, time.Now())
	return err
}

// writeToken writes a token of a coordinator that does not run.
func writeToken(dir, file string) error {
	d, err := identity.OpenDir(dir)
	if err != nil {
		return err
	}
	creds, err := d.Load(identity.SlotNode)
	if err != nil {
		return err
	}
	token, err := creds.NewToken([]string{"127.0.0.1:1"})
	if err != nil {
		return err
	}
	text, err := token.Text()
	if err != nil {
		return err
	}
	return os.WriteFile(file, []byte(text), 0o600)
}

// writeConditioning writes text.safetensors, both.safetensors (with a negative),
// masked.safetensors (with a mask for 128x128 pixels) and bad.safetensors (y is missing) for the demo's widths.
func writeConditioning(dir string) error {
	values := func(n int) []float32 {
		v := make([]float32, n)
		for i := range v {
			v[i] = float32(i%7) / 7
		}
		return v
	}
	context := safetensors.FromFloat32s("context", tensor.Shape{1, 5, 64}, values(320))
	y := safetensors.FromFloat32s("y", tensor.Shape{1, 64}, values(64))
	negative := context
	negative.Name = "negative.context"
	negativeY := y
	negativeY.Name = "negative.y"
	return errors.Join(
		safetensors.WriteFile(filepath.Join(dir, "text.safetensors"), []safetensors.Data{context, y}, nil),
		safetensors.WriteFile(filepath.Join(dir, "both.safetensors"), []safetensors.Data{context, y, negative, negativeY}, nil),
		safetensors.WriteFile(filepath.Join(dir, "masked.safetensors"), []safetensors.Data{context, y, safetensors.FromFloat32s("attention_mask", tensor.Shape{1, 69, 69}, values(69*69))}, nil),
		safetensors.WriteFile(filepath.Join(dir, "bad.safetensors"), []safetensors.Data{context}, nil),
	)
}

func exits(ts *testscript.TestScript, neg bool, args []string) {
	if neg || len(args) < 1 {
		ts.Fatalf("usage: exits CODE ARGS...")
	}
	err := ts.Exec("distorch", args[1:]...)
	code := 0
	if exit, ok := errors.AsType[*exec.ExitError](err); ok {
		code = exit.ExitCode()
	} else if err != nil {
		ts.Fatalf("%v", err)
	}
	if !slices.Contains(strings.Split(args[0], ","), strconv.Itoa(code)) { // one, or one of a few
		ts.Fatalf("distorch %v: exit code %d, want %s", args[1:], code, args[0])
	}
}

func overwrite(ts *testscript.TestScript, _ bool, args []string) {
	offset, err := strconv.Atoi(args[1])
	ts.Check(err)
	content := []byte(ts.ReadFile(args[0]))
	copy(content[offset:], args[2])
	ts.Check(os.WriteFile(ts.MkAbs(args[0]), content, 0o600))
}

// errorPatterns returns variables with regular expressions for this system's error messages.
func errorPatterns() []string {
	notFound, notAFolder := regexp.QuoteMeta(syscall.ENOENT.Error()), regexp.QuoteMeta(syscall.ENOTDIR.Error())
	if runtime.GOOS == "windows" { // a missing parent folder has the second code
		notFound = "(" + notFound + "|" + notAFolder + ")"
	}
	return []string{"NOT_FOUND=" + notFound, "NOT_A_FOLDER=" + notAFolder}
}

func assignment(ts *testscript.TestScript, _ bool, args []string) {
	var v struct {
		Assignment []struct {
			Device string
			First  int `json:"first_block"`
			Blocks int
		}
	}
	if err := json.Unmarshal([]byte(ts.ReadFile("stdout")), &v); err != nil {
		ts.Fatalf("%v", err)
	}
	var got strings.Builder
	for _, s := range v.Assignment {
		fmt.Fprintln(&got, s.Device, s.First, s.Blocks)
	}
	if diff := cmp.Diff(ts.ReadFile(args[0]), got.String()); diff != "" {
		ts.Fatalf("%s: -want +got\n%s", args[0], diff)
	}
}

func fake(ts *testscript.TestScript) *fakeServer {
	f, ok := ts.Value(fakeKey{}).(*fakeServer)
	if !ok {
		ts.Fatalf("no server")
	}
	return f
}

func forwarding(ts *testscript.TestScript, _ bool, _ []string) {
	select {
	case <-fake(ts).forwarding:
	case <-time.After(time.Minute):
		ts.Fatalf("no forward began")
	}
}

func checkRuns(ts *testscript.TestScript, _ bool, args []string) {
	begun, open := fake(ts).open()
	if len(args) != 2 || strconv.Itoa(begun) != args[0] || strconv.Itoa(open) != args[1] {
		ts.Fatalf("%d runs begun, %d open; want %v", begun, open, args)
	}
}
