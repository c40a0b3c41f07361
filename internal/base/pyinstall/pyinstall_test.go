// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pyinstall

import "testing"

func TestAdvice(t *testing.T) {
	const (
		unix    = " -m venv ~/distorch-python && ~/distorch-python/bin/python -m pip install --force-reinstall torch"
		windows = ` -m venv "$HOME\distorch-python"; & "$HOME\distorch-python\Scripts\python.exe" -m pip install --force-reinstall torch`
		index   = " --index-url https://download.pytorch.org/whl/"
	)
	for _, c := range []struct {
		target Target
		want   string
	}{
		{Target{System: "darwin"}, "python3" + unix},
		{Target{System: "linux", Python: "/home/me/ComfyUI/venv/bin/python", Vendor: "nvidia", Arch: "sm_61"}, "/home/me/ComfyUI/venv/bin/python" + unix + index + "cu126"},
		{Target{System: "linux", Python: "/it's here/python", Vendor: "nvidia", Arch: "sm_86", CUDA: "12.8"}, `'/it'\''s here/python'` + unix + index + "cu128"},
		{Target{System: "linux", Python: "/home/me/distorch-python/bin/python", Vendor: "amd"}, "python3" + unix + index + "rocm7.2"},
		{Target{System: "windows", Python: `C:\My AI\.venv\Scripts\python.exe`, Vendor: "intel"}, `& 'C:\My AI\.venv\Scripts\python.exe'` + windows + index + "xpu"},
		{Target{System: "windows", Python: `D:\` + Portable + `\python.exe`, Vendor: "nvidia", CUDA: "13.0"}, "py" + windows + index + "cu130 # py comes with Python from python.org"},
		{Target{System: "windows", Vendor: "amd"}, `install AMD's PyTorch for Windows into a new virtual environment, $HOME\distorch-python`},
	} {
		if got := Advice(c.target); got != c.want {
			t.Errorf("%+v:\n got %s\nwant %s", c.target, got, c.want)
		}
	}
}
