// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// guestArgument makes the test binary a guest child.
const guestArgument = "fake-guest-child"

const controlBit = 1 << 63

func writeFrame(w io.Writer, message map[string]any, flag uint64) {
	text, _ := json.Marshal(message)
	lengths := binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, uint64(len(text))|flag), 0)
	w.Write(append(lengths, text...))
}

// readFrame returns nil at the end of the stream.
func readFrame(r io.Reader) (message map[string]any, flag uint64) {
	var lengths [2]uint64
	if binary.Read(r, binary.LittleEndian, &lengths) != nil {
		return nil, 0
	}
	text := make([]byte, lengths[0]&^controlBit)
	io.ReadFull(r, text)
	json.Unmarshal(text, &message)
	return message, lengths[0] & controlBit
}

// guestMain passes the client's frames to the agent, and the agent's to the client. It reports whether it has run.
func guestMain() bool {
	if !slices.Contains(os.Args, guestArgument) {
		return false
	}
	for message, flag := readFrame(os.Stdin); message != nil; message, flag = readFrame(os.Stdin) {
		writeFrame(os.Stdout, message, flag^controlBit)
	}
	return true
}

// directRig has den with a client and the demo model, and attic, which accepts that client's jobs.
type directRig struct {
	*testing.T
	conn      *grpc.ClientConn
	client    *webClient
	attic     *config.Config
	path      string // of den's file
	raw       []byte
	stopAttic func()
}

func newDirectRig(t *testing.T, change func(attic *config.Config, raw []byte), changeAgent ...func(*Agent)) *directRig {
	r := &directRig{T: t, conn: operator(t, startCoordinator(t, testConfig(t.TempDir()))), attic: testConfig(t.TempDir())}
	den := testConfig(t.TempDir())
	den.Models.Dirs[0], r.path, r.raw = ownCopy(t)
	startAgentWith(t, "den", token(t, r.conn), den)
	r.attic.Models.Dirs = []string{t.TempDir()}
	r.attic.Agent.DirectJobs = config.DirectJobs{Command: []string{os.Args[0], guestArgument}, Clients: []string{"comfy"}}
	change(r.attic, r.raw)
	r.stopAttic = startAgentWith(t, "attic", token(t, r.conn), r.attic, changeAgent...).stop
	r.client = newWebClient(t, r.conn, "comfy")
	r.client.json("PUT", "/v1/client/machine", map[string]any{"nodes": []string{"den"}})
	return r
}

type errorAnswer struct {
	Error struct {
		Code    string
		Details struct{ Reason string }
	}
}

// open returns a stream to a guest child, or the code of the refusal with its reason, if it has one.
func (r *directRig) open(c *webClient, node string) (io.ReadWriter, string) {
	return r.openDevice(c, node, "cpu")
}

func (r *directRig) openDevice(c *webClient, node, device string) (io.ReadWriter, string) {
	req := c.request(r.Context(), "GET", "/v1/nodes/"+node+"/child?device="+device, nil)
	req.Header.Set("Connection", "Upgrade")
	req.Header.Set("Upgrade", "distorch-child/1")
	res, err := c.http.Transport.RoundTrip(req)
	if err != nil {
		r.Fatal(err)
	}
	r.Cleanup(func() { res.Body.Close() })
	if res.StatusCode == http.StatusSwitchingProtocols {
		return res.Body.(io.ReadWriter), ""
	}
	var answer errorAnswer
	json.NewDecoder(res.Body).Decode(&answer)
	return nil, strings.TrimSpace(answer.Error.Code + " " + answer.Error.Details.Reason)
}

// start returns a stream to attic's child, and its greeting.
func (r *directRig) start() (io.ReadWriter, map[string]any) {
	r.Helper()
	stream, code := r.open(r.client, "attic")
	if stream == nil {
		r.Fatalf("attic refuses with %s", code)
	}
	greeting, _ := readFrame(stream)
	return stream, greeting
}

func (r *directRig) expectRefusal(c *webClient, node, want string) {
	r.Helper()
	if _, code := r.open(c, node); code != want {
		r.Errorf("%s answers with the code %q, want %s", node, code, want)
	}
}

func (r *directRig) expectClosed(stream io.Reader, want string) {
	r.Helper()
	if message, flag := readFrame(stream); flag != controlBit || message["code"] != want {
		r.Errorf("the stream ends with %v, want %s", message, want)
	}
}

// provide asks for den's file until attic has it. It returns the digest, or the reason of the refusal.
func (r *directRig) provide(c *webClient) (digest, reason string) {
	r.Helper()
	body, _ := json.Marshal(map[string]any{"files": []any{map[string]string{"path": r.path}}})
	for range 1200 {
		var answer struct {
			errorAnswer
			Ready bool
			Files []struct{ Digest string }
		}
		_, text := c.do("POST", "/v1/nodes/attic/files", body)
		json.Unmarshal(text, &answer)
		if answer.Ready {
			return answer.Files[0].Digest, ""
		}
		if answer.Error.Code == "file_unavailable" {
			return "", answer.Error.Details.Reason
		}
		backoff.Sleep(r.Context(), 50*time.Millisecond)
	}
	r.Fatal("the file has not arrived in a minute")
	return "", ""
}

// expectChildren waits until the dashboard has exactly one child, as "NODE/DEVICE CLIENT WORKING", or none for "".
func expectChildren(t *testing.T, viewer *webClient, want string) {
	t.Helper()
	eventually(t, "the dashboard's child "+want, func() bool {
		res, err := viewer.http.Do(viewer.request(t.Context(), "GET", "/v1/watch?kinds=machine", nil))
		if err != nil {
			t.Fatal(err)
		}
		defer res.Body.Close()
		stream := bufio.NewReader(res.Body)
		var snapshot struct {
			Objects struct {
				Machine map[string]struct {
					Devices []struct {
						Name  string
						Child *pb.Child
					}
				}
			}
		}
		stream.ReadString('{')
		stream.UnreadByte()
		json.NewDecoder(stream).Decode(&snapshot)
		got := ""
		for node, machine := range snapshot.Objects.Machine {
			for _, d := range machine.Devices {
				if d.Child != nil {
					got += fmt.Sprintf("%s/%s %s %t", node, d.Name, d.Child.Client, d.Child.Working)
				}
			}
		}
		return len(snapshot.Objects.Machine) > 0 && got == want
	})
}

// This test starts processes, so it cannot be a simulation.
func TestDirectJobs(t *testing.T) {
	r := newDirectRig(t, func(*config.Config, []byte) {})
	stranger := newWebClient(t, r.conn, "stranger")
	for c, atAttic := range map[*webClient]string{r.client: "accepted", stranger: "not_allowed"} {
		for _, node := range c.json("GET", "/v1/nodes", nil)["nodes"].([]any) {
			n := node.(map[string]any)
			if want := map[any]string{"attic": atAttic, "den": "no_comfyui"}[n["name"]]; n["direct_jobs"] != want {
				t.Errorf("%s has direct_jobs %v, want %s", n["name"], n["direct_jobs"], want)
			}
			// The node pack's tests show that it is set on Linux with Landlock.
			if n["confines_guests"] != nil && (n["name"] == "den" || runtime.GOOS != "linux") {
				t.Errorf("%s claims to confine guests", n["name"])
			}
		}
	}
	r.expectRefusal(stranger, "attic", "not_allowed")
	r.expectRefusal(r.client, "den", "no_comfyui")

	stream, greeting := r.start()
	if !slices.Contains(greeting["secret_files"].([]any), any(filepath.Join(r.attic.DataDir, "node.key"))) || greeting["gpu"] != nil {
		t.Errorf("the greeting is %v", greeting)
	}
	viewer := newWebClient(t, r.conn, "viewer", "watch")
	for _, isWorking := range []bool{true, false} {
		writeFrame(stream, map[string]any{"type": "usage", "is_working": isWorking}, 0)
		expectChildren(t, viewer, fmt.Sprint("attic/cpu comfy ", isWorking))
	}
	digest, _ := r.provide(r.client)
	writeFrame(stream, map[string]any{"type": "find", "digests": []string{digest}}, 0)
	answer, _ := readFrame(stream)
	path, _ := answer["paths"].(map[string]any)[digest].(string)
	if copied, err := os.ReadFile(path); err != nil || !bytes.Equal(copied, r.raw) {
		t.Errorf("the child's file %q differs: %v", path, err)
	}
	deletion, err := pb.NewFileCacheClient(r.conn).Delete(t.Context(), &pb.DeleteCopiesRequest{All: true})
	if err != nil || len(deletion.Deleted) > 0 {
		t.Errorf("the child's file is deleted: %v, %v", deletion, err)
	}

	spec := demoSpec()
	spec["excludes"] = []string{"den"}
	r.client.json("PUT", "/v1/deployments/demo", spec)
	r.expectClosed(stream, "gpu_needed")
	r.client.json("GET", "/v1/deployments/demo?wait=30s", nil)
	stream, _ = r.start() // It evicts the idle model.

	pausefile.Dir(r.attic.DataDir).SetRequested(true)
	r.expectClosed(stream, "paused")
	r.expectRefusal(r.client, "attic", "paused")
	pausefile.Dir(r.attic.DataDir).SetRequested(false)
	eventually(t, "attic resumes", func() bool {
		stream, _ = r.open(r.client, "attic")
		return stream != nil
	})
	greeting, _ = readFrame(stream)
	r.stopAttic()
	if _, err := os.Stat(greeting["scratch"].(string)); !os.IsNotExist(err) {
		t.Errorf("the scratch folder outlasts the agent: %v", err)
	}
	if message, _ := readFrame(stream); message != nil {
		t.Errorf("the stream continues with %v", message)
	}
}

// This test starts processes too.
// This test starts processes, so it cannot be a simulation.
func TestKernelsOfGuestsEndWithTheConsentToAllNodes(t *testing.T) {
	for _, isAllowed := range []bool{true, false} {
		var cache string
		r := newDirectRig(t, func(attic *config.Config, _ []byte) {
			attic.Agent.DirectJobs.AllNodes = isAllowed
			cache = filepath.Join(attic.DataDir, "guest-kernels", "cpu")
			os.MkdirAll(cache, 0o700)
		})
		_, greeting := r.start()
		_, err := os.Stat(cache)
		_, nodes := r.client.do("GET", "/v1/nodes", nil)
		isListed := bytes.Contains(nodes, []byte("allows_all_nodes"))
		got := []bool{greeting["allows_all_nodes"] == true, greeting["kernel_cache"] == cache, err == nil, isListed}
		if slices.Contains(got, !isAllowed) {
			t.Errorf("with the consent %t, the greeting, its cache, the folder and the listing show %v", isAllowed, got)
		}
	}
}

// This test starts processes too.
func TestLowRAMEndsGuestsButNotTheAgent(t *testing.T) {
	var available atomic.Int64
	available.Store(32e9)
	r := newDirectRig(t, func(attic *config.Config, _ []byte) { attic.Agent.AutoPause = false }, func(a *Agent) {
		a.readRAM = func() (device.Memory, error) {
			return device.Memory{Total: 64e9, Available: tensor.Bytes(available.Load())}, nil
		}
	})
	stream, _ := r.start()
	available.Store(200e6)
	r.expectClosed(stream, "low_ram")
	r.expectRefusal(r.client, "attic", "unavailable low_ram")
	spec := demoSpec()
	spec["excludes"] = []string{"den"}
	r.client.json("PUT", "/v1/deployments/demo", spec)
	await(t, r.conn, "the model on attic", ready)
	available.Store(32e9)
	r.start()
}

func TestDirectJobsDoNotEvictAnOperatorsModel(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newDirectRig(t, func(*config.Config, []byte) {})
		deploy(t, r.conn, &pb.Pin{Node: "attic", Blocks: 6})
		await(t, r.conn, "the model on attic", ready)
		r.expectRefusal(r.client, "attic", "busy")
	})
}

func TestFilesOfDirectJobs(t *testing.T) {
	put := func(attic *config.Config, name string, content []byte) {
		os.WriteFile(filepath.Join(attic.Models.Dirs[0], name), content, 0o600)
	}
	for name, c := range map[string]struct {
		change func(attic *config.Config, raw []byte)
		copies int
		reason string
	}{
		"the same content under another name": {func(a *config.Config, raw []byte) { put(a, "other.sft", raw) }, 0, ""},
		"another file of the same name": {func(a *config.Config, raw []byte) {
			put(a, "demo.safetensors", (&copyRig{raw: raw}).finetune())
		}, 1, ""},
		"a damaged file": {func(a *config.Config, raw []byte) { put(a, "demo.safetensors", holed(t, raw)) }, 0, "differs"},
		"no copies":      {func(a *config.Config, _ []byte) { a.Models.BackgroundCopies = false }, 0, "no_copies"},
		"no space":       {func(a *config.Config, _ []byte) { a.Models.Cache = 1000 }, 0, "copy_failed"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r := newDirectRig(t, c.change)
				_, reason := r.provide(r.client)
				copies, _ := filepath.Glob(filepath.Join(r.attic.DataDir, "weights", "*", "*.safetensors"))
				if reason != c.reason || len(copies) != c.copies {
					t.Errorf("the reason is %q, and attic has the copies %q", reason, copies)
				}
				if _, reason := r.provide(newWebClient(t, r.conn, "elsewhere")); reason != "no_local_node" {
					t.Errorf("a client without an agent gets the reason %q", reason)
				}
			})
		})
	}
}

// encodeSafetensors returns a file with a header, and with data that is not all zeros.
func encodeSafetensors(header string, dataBytes int) []byte {
	file := binary.LittleEndian.AppendUint64(nil, uint64(len(header)))
	return slices.Concat(file, []byte(header), bytes.Repeat([]byte{1}, dataBytes))
}

// encodeGGUF returns a file with one tensor of 256 elements.
func encodeGGUF(tensorType uint32) []byte {
	var file bytes.Buffer
	for _, field := range []any{
		[]byte("GGUF"), uint32(3), uint64(1), uint64(0), uint64(1), []byte("w"), uint32(1), uint64(256), tensorType,
		uint64(0), make([]byte, 7), bytes.Repeat([]byte{1}, 110),
	} {
		binary.Write(&file, binary.LittleEndian, field)
	}
	return file.Bytes()
}

func TestFilesThatTheAgentCannotInterpretReachAGuest(t *testing.T) {
	const description = `{"format":"w5a8_int8"}`
	quantised := encodeSafetensors(`{"a.weight":{"dtype":"I8","shape":[64,64],"data_offsets":[0,4096]},`+
		`"a.comfy_quant":{"dtype":"U8","shape":[22],"data_offsets":[4096,4118]}}`, 4096)
	const laterType = `{"w":{"dtype":"F3_E1M1","shape":[8000000],"data_offsets":[0,3000000]}}`
	const iq3s = 21
	for name, c := range map[string]struct {
		content []byte
		reason  string
	}{
		"quantised.safetensors": {append(quantised, description...), ""},
		"type.safetensors":      {encodeSafetensors(laterType, 3000000), ""},
		"type.gguf":             {encodeGGUF(iq3s), ""},
		"gguf.safetensors":      {encodeGGUF(iq3s), "unreadable"},
		"pickle.safetensors":    {append([]byte("PK\x03\x04"), make([]byte, 200)...), "unreadable"},
		"pickle.ckpt":           {[]byte("\x80\x02}q\x00."), "not_listed"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(t *testing.T) {
				r := newDirectRig(t, func(*config.Config, []byte) {})
				r.path = filepath.Join(filepath.Dir(r.path), name)
				os.WriteFile(r.path, c.content, 0o600)
				_, reason := r.provide(r.client)
				copied, _ := filepath.Glob(filepath.Join(r.attic.DataDir, "weights", "*", name))
				if reason != c.reason || (len(copied) == 1) != (reason == "") {
					t.Fatalf("the reason is %q, and attic has the copies %q", reason, copied)
				}
				for _, path := range copied {
					if content, _ := os.ReadFile(path); !bytes.Equal(content, c.content) {
						t.Error("the copy differs")
					}
				}
				if _, listed := r.client.do("GET", "/v1/files", nil); bytes.Contains(listed, []byte(name)) {
					t.Errorf("the loaders' menus have the file: %s", listed)
				}
				if code, text := r.client.do("POST", "/v1/models/"+name+"/check", []byte("{}")); code < 400 {
					t.Errorf("a loader may use the file: %s", text)
				}
			})
		})
	}
}
