#!/usr/bin/env bash
# Cargo compiles our own crates through this (.cargo/config.toml). A profile gives one level of optimization to a whole
# package. But a library's own tests take up to a minute to optimize and a second to run, and examples hardly run at all. So in
# the profile dev neither is optimized, except for the tests of checker and model, which compute for long.
# It is bash because some other shells drop variables with a hyphen in their names, and cargo sets such variables.
case " $* " in
*" --crate-name synod_checker "* | *" --crate-name synod_model "*) ;;
*"/src/lib.rs "*" --test "*"/debug/deps "* | *"/debug/examples "*) set -- "${@/#opt-level=*/opt-level=0}" ;;
esac
exec "$@"
