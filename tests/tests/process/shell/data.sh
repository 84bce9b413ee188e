# Values come back as they were put: through JSON, through import, and after a restart.
printf 'one\ntwo\\n' | synod put 'a/text\n\\'
printf '\377\0' | synod put 'a/\xff'
synod put a/empty ''
synod list a/ --output json >a.json
grep -F '"value":"one\ntwo\\n"' a.json
grep -F '"value":"\\xff\\x00"' a.json | grep -F '"value_base64":"/wA="'
synod watch a/ --after 1 --count 1 --output json | grep -F '"value_base64":"/wA="'
synod import --strip-prefix a/ --add-prefix b/ <a.json
prints "$(synod list a/ | sed s/^a/b/)" synod list b/
synod list b/ --print0 | cmp - <(printf 'b/empty\0b/text\n\\\0b/\377\0')

synod put a/empty full
synod delete 'a/\xff'
prints $'changed\ta/empty\nnew\ta/\\xff' synod import a.json --dry-run
prints full synod get a/empty
printf '\357\273\277{"key":"c","value":"1"}\r\n\r\n{"key":"d"}' | ends 2 synod import
grep 'line 3' said
ends 1 synod get c
ends 2 synod import a.json --strip-prefix a/e
# Other stores' exports, and Windows' encoding.
echo '[{"key":"consul","flags":0,"value":"ODA="}]' | iconv -t UTF-16 | synod import
echo '{"header":{},"kvs":[{"key":"ZXRjZA==","value":"ODE="}]}' | synod import
printf '# two\rget consul\r\nget etcd\r' | iconv -t UTF-16 | prints $'80\n81' synod
echo 'then delete etcd' | iconv -t UTF-16 | synod txn
echo 'get consul' | iconv -t UTF-16LE | ends 2 synod
grep UTF-8 said
printf 'put k v %09999d' 0 | ends 2 synod
(($(wc -c <said) < 999))
seq -f '{"key":"many/%g","value":"v"}' 1500 | synod import

kill $supervisor
wait $supervisor
up
prints 1500 synod list many/ --count
ends 1 synod-supervisor up --dev
grep 'already running' said

# Two dots.
printf 'put %s x\n' v1..v2/mine v11 | synod
prints v1..v2/mine synod list --keys --prefix v1..v2/
prints $'v1..v2/mine\nv11' ends 0 synod list --keys v1..v2/
grep -e --prefix said

# Rights, copied as several words or as one.
synod role add r
for keys in 'c:\\logs' '--prefix a..b' 'k --exact' '--from a. --to b\x20c'; do
    synod role grant r read $keys
    synod role revoke $(synod role list)
    synod role grant r read $keys
    synod role revoke r "$(synod role list | cut -f2)"
    prints $'r\t' synod role list
done

# A terminal gets only text, and a pipe the bytes.
printf '\033[31m\342\200\256' | tee bytes | synod put note
synod get note | cmp - bytes
for command in 'get note' 'list note' 'list note --output raw' 'txn "then get note"'; do
    script -qec "synod $command" /dev/null | grep -F '\x1b[31m\u{202e}'
done
script -qec 'synod get note --output json' /dev/null | grep -F '\u001b[31m\u202e'
