// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"archive/zip"
	"encoding/json"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/distorch/distorch/test/support/cluster"
)

// TestPortableArchive unpacks the Windows archive into the portable ComfyUI, and clicks through pairing and
// removal. The second PC is a setup manager on a pipe. It types the address, because there is only loopback.
func TestPortableArchive(t *testing.T) {
	profile, dir, python := findPortable(t)
	writeModels(t, dir)
	archive, err := zip.OpenReader(filepath.Join(profile, "Downloads", "distorch-comfyui-windows-amd64.zip"))
	check(t, err)
	defer archive.Close()
	check(t, os.CopyFS(filepath.Join(dir, "custom_nodes"), archive))

	data, coordinator := filepath.Join(t.TempDir(), "data"), freeAddress(t)
	comfy := startComfyUI(t, python, dir, dir, append(agentSettings(t, "first"), cluster.FixedRates, "DISTORCH_DATA_DIR="+data,
		"DISTORCH_COORDINATOR_LISTEN="+coordinator, "DISTORCH_COORDINATOR_ETCD_CLIENT_LISTEN="+freeAddress(t))...)
	first := setupTab{comfy, "first", comfy.sendSetup}
	first.awaitState("new")
	requireAbsent(t, data)
	first.click("Add a PC", "")
	first.awaitState("inviting")

	other := newMachine(t)
	other.env = agentSettings(t, "second")
	second := setupTab{comfy, "second", other.startManager(python)}
	second.click("Share this GPU", "")
	second.click("Connect", coordinator)
	if a, b := first.awaitState("confirming").Digits, second.awaitState("confirming").Digits; a == "" || a != b {
		t.Fatalf("the PCs show the digits %q and %q", a, b)
	}
	first.click("The digits match", "")
	second.click("The digits match", "")
	second.awaitState("ready")
	first.awaitState("ready")

	var isSwitchedOn bool
	if comfy.request(http.MethodGet, "/settings/distorch.useOtherPCs", nil, &isSwitchedOn); !isSwitchedOn {
		t.Error("pairing did not turn on Use my other GPUs")
	}
	demo := comfy.demoPrompt()
	local := node{"UNETLoader", inputs{"unet_name": modelName, "weight_dtype": "default"}}
	demo["local"], demo["1"] = local, node{"DistorchRunOnCluster", inputs{"model": link("local"), "run_on": "second"}}
	requireRedOnBlue(t, comfy.run(demo))

	// Windows refuses this for a running program, which would block an upgrade of the pack.
	program, err := os.OpenFile(filepath.Join(dir, "custom_nodes", "distorch", "bin", "distorch.exe"), os.O_WRONLY, 0)
	check(t, err)
	check(t, program.Close())

	marker, connection := filepath.Join(dir, "user", "distorch-setup.json"), filepath.Join(dir, "user", "distorch-setup-connection.txt")
	created := []string{data, filepath.Join(other.dir, "data"), marker, connection}
	for _, path := range created {
		_, err := os.Stat(path)
		check(t, err)
	}
	for _, tab := range []setupTab{second, first} {
		tab.click("Remove from this PC", "")
		tab.click("Remove", "")
		tab.awaitState("removed")
	}
	requireAbsent(t, created...)
	if conn, err := net.Dial("tcp", coordinator); err == nil {
		conn.Close()
		t.Error("the coordinator still listens after the removal")
	}
	demo["1"] = local
	requireRedOnBlue(t, comfy.run(demo))
}

func freeAddress(t *testing.T) string {
	address, err := cluster.FreeAddress(t.Context())
	check(t, err)
	return address
}

func agentSettings(t *testing.T, name string) []string {
	return []string{"DISTORCH_AGENT_NAME=" + name, "DISTORCH_AGENT_LISTEN=" + freeAddress(t), "DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_THREADS=1"}
}

func requireAbsent(t *testing.T, paths ...string) {
	t.Helper()
	for _, path := range paths {
		if _, err := os.Stat(path); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("%s must not exist (%v)", path, err)
		}
	}
}

type (
	setupAction struct{ ID, Label string }
	setupScreen struct {
		State, Title, Text, Digits string
		Items                      []string
		Problems                   []struct{ What, Fix string }
		Actions                    []setupAction
	}
	setupReply struct {
		Screen setupScreen
		Error  string
	}
	// setupSender posts an action. An empty id only reads the screen.
	setupSender func(id, value string) setupReply
)

func (c comfyUI) sendSetup(id, value string) (reply setupReply) {
	if id == "" {
		c.request(http.MethodGet, "/api/distorch/setup", nil, &reply)
		return reply
	}
	body, err := json.Marshal(map[string]string{"id": id, "value": value})
	check(c.t, err)
	c.request(http.MethodPost, "/api/distorch/setup", body, &reply)
	return reply
}

// startManager runs a setup manager until the test ends, as the node pack of a ComfyUI without models would.
func (m machine) startManager(python string) setupSender {
	m.expect(0, "", "setup", "--install-copy")
	cmd := m.command(m.t.Context(), "setup", "--pipe")
	in, err := cmd.StdinPipe()
	check(m.t, err)
	out, err := cmd.StdoutPipe()
	check(m.t, err)
	cmd.Stderr, cmd.Cancel, cmd.WaitDelay = m.t.Output(), in.Close, time.Minute
	check(m.t, cmd.Start())
	m.t.Cleanup(func() { cmd.Wait() })
	requests, replies := json.NewEncoder(in), json.NewDecoder(out)
	check(m.t, requests.Encode(map[string]string{"python": python, "comfyui": m.dir}))
	return func(id, value string) (reply setupReply) {
		check(m.t, requests.Encode(map[string]string{"action": id, "value": value}))
		check(m.t, replies.Decode(&reply))
		return reply
	}
}

// setupTab plays the user of one PC. Its waits fail when ComfyUI ends.
type setupTab struct {
	comfy comfyUI
	name  string
	send  setupSender
}

// awaitScreen logs each new screen until one is accepted.
func (tab setupTab) awaitScreen(subject string, accepts func(setupScreen) bool) setupScreen {
	t, last := tab.comfy.t, setupReply{}
	t.Helper()
	await(withDeadline(t), t, tab.comfy.process, "waiting for "+subject+" on the "+tab.name+" PC", func() bool {
		if reply := tab.send("", ""); !reflect.DeepEqual(reply, last) {
			last = reply
			t.Logf("%s: %+v", tab.name, reply)
		}
		if last.Screen.State == "failed" || last.Error != "" {
			t.Fatalf("the %s PC failed before %s", tab.name, subject)
		}
		return accepts(last.Screen)
	})
	return last.Screen
}

func (tab setupTab) awaitState(state string) setupScreen {
	return tab.awaitScreen("the state "+state, func(s setupScreen) bool { return s.State == state })
}

// click waits for the button with a label, and posts its action.
func (tab setupTab) click(label, value string) {
	hasLabel := func(a setupAction) bool { return a.Label == label }
	s := tab.awaitScreen("the button "+label, func(s setupScreen) bool { return slices.ContainsFunc(s.Actions, hasLabel) })
	if reply := tab.send(s.Actions[slices.IndexFunc(s.Actions, hasLabel)].ID, value); reply.Error != "" {
		tab.comfy.t.Fatalf("%s on the %s PC: %s", label, tab.name, reply.Error)
	}
}
